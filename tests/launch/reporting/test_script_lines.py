"""Which line of a rank's stack a message names."""

import pytest

from ftrain.launch.reporting.diagnosis import script_lines

SCRIPT = '  File "/home/me/train.py", line 8 in <module>\n'
COMPILED = "ct6hip3aibj7e5mla23u2xrlxmaknfk3jahieh5nhahue4rhols4.py"


@pytest.mark.parametrize("path", [f"/tmp/cache/t6/{COMPILED}", "/opt/site-packages/client.py"])
def test_generated_code_and_libraries_give_way_to_the_script(path):
    stack = f'  File "{path}", line 33 in call\n{SCRIPT}'
    assert script_lines({"0": stack}) == "rank 0 is at train.py line 8"


def test_a_process_that_a_thread_keeps_alive_is_named_as_such():
    stack = '  File "/usr/lib/python3.11/threading.py", line 1590 in _shutdown\n'
    assert script_lines({"1": stack}).endswith("waits for a non-daemon thread")
