"""Every write to a frozen tensor is noticed, with and without the kernel's help."""

import mmap
import os

import pytest
import torch

from ftrain.checkpoint.capture import change_detector
from ftrain.checkpoint.capture.change_detector import ChangeDetector, TensorPart
from ftrain.checkpoint.capture.checksums import SummedPiece, checksums
from ftrain.checkpoint.capture.write_tracker import WriteTracker

NBYTES = 5_000_003


def refuse():
    raise OSError("as under a seccomp filter")


@pytest.fixture(params=["tracked", "hashed"])
def detect(request, monkeypatch):
    if request.param == "hashed":
        monkeypatch.setattr(change_detector, "WriteTracker", refuse)
    else:
        try:
            WriteTracker().close()
        except OSError as error:
            pytest.skip(str(error))
    made = []

    def detect(tensor, start=0, nbytes=None):
        while made:
            made.pop().close()
        made.append(ChangeDetector([TensorPart("w", tensor, start, nbytes or tensor.nbytes)]))
        return made[-1]

    detect.tracked = request.param == "tracked"
    yield detect
    made.pop().close()


def random_bytes(nbytes=NBYTES):
    generator = torch.Generator().manual_seed(0)
    return torch.randint(256, (nbytes,), dtype=torch.uint8, generator=generator)


@pytest.mark.parametrize("nbytes", [100, 70_000, NBYTES - 20])
def test_one_bit_anywhere_in_the_part_and_none_outside(detect, nbytes):
    tensor = random_bytes()
    for position in (10, nbytes // 2, 9 + nbytes):
        detector = detect(tensor, 10, nbytes)
        assert detector.is_quick == (detect.tracked or nbytes < 100_000)
        tensor.numpy()[[9, 10 + nbytes]] ^= 1
        assert detector.changed() == ""
        tensor.numpy()[position] ^= 1
        assert tensor._version == 0
        assert detector.changed() == "w"


def test_rewriting_the_same_values_is_no_change_and_hides_none(detect):
    tensor = random_bytes()
    detector = detect(tensor)
    tensor.data.mul_(1)
    assert detector.changed() == ""
    tensor.data[NBYTES // 2] += 1
    assert detector.changed() == "w"


def test_write_by_a_system_call(detect):
    tensor = random_bytes()
    detector = detect(tensor)
    with open("/dev/zero", "rb", buffering=0) as zeros:
        assert zeros.readinto(tensor.numpy()[50_000:50_100]) == 100
    assert detector.changed() == "w"


@pytest.mark.parametrize("shared", [False, True])
def test_write_after_a_fork_and_by_the_other_process(detect, shared):
    memory = mmap.mmap(-1, NBYTES, flags=mmap.MAP_SHARED if shared else mmap.MAP_PRIVATE)
    detector = detect(torch.frombuffer(memory, dtype=torch.uint8))
    if (child := os.fork()) == 0:  # as a DataLoader's worker
        memory[NBYTES // 2] = 1
        os._exit(0)
    os.waitpid(child, 0)
    assert detector.changed() == ("w" if shared else "")
    memory[NBYTES // 3] = 1
    assert detector.changed() == "w"


def test_weights_mapped_from_a_file(detect, tmp_path):
    (tmp_path / "weights").write_bytes(random_bytes().numpy().tobytes())
    tensor = torch.from_file(str(tmp_path / "weights"), size=NBYTES, dtype=torch.uint8)
    detector = detect(tensor)
    assert detector.changed() == ""
    tensor.data[NBYTES // 2] += 1
    assert detector.changed() == "w"


def test_tensor_that_is_not_contiguous(detect):
    tensor = torch.randn(300, 200).t()
    detector = detect(tensor)
    assert detector.changed() == ""
    tensor.data[199, 5] += 1
    assert detector.changed() == "w"


@pytest.mark.parametrize("start", [0, 3])
@pytest.mark.parametrize("nbytes", [2, 21, 100_005])
def test_checksums_for_gpus_cover_every_byte(start, nbytes):
    data = random_bytes(start + nbytes)[start:]
    pieces = [SummedPiece(data, 0, nbytes)]
    before = checksums(pieces)
    for position in {*range(min(16, nbytes)), *range(0, nbytes, 997), *range(nbytes)[-16:]}:
        data[position] ^= 128
        assert not torch.equal(checksums(pieces), before), position
        data[position] ^= 128
    assert torch.equal(checksums(pieces), before)
    assert pieces[0].of_copy(data.numpy().data) == bytes(before.numpy())


@pytest.mark.parametrize("change", [lambda w: w.flip(0), lambda w: w.roll(2, 1), torch.neg])
def test_checksums_for_gpus_notice_permutations_and_signs(change):
    weight = torch.randn(128, 256, generator=torch.Generator().manual_seed(0))
    before, after = (checksums([SummedPiece(w, 0, w.nbytes)]) for w in (weight, change(weight)))
    assert not torch.equal(before, after)
