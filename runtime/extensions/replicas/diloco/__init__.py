"""DiLoCo: replica groups train separately, and exchange pseudo-gradients every few steps.

- ``strategy.py``: ``DilocoStrategy`` connects the steps to the outer optimizer; read it first.
- ``fragments.py``: maps the parameters of each fragment of the model to a flat host buffer.
- ``outer.py``: the outer weights and their optimizer, in float32 on the CPU.
- ``link.py``: ``DilocoLink``, through which a rank joins the other groups and exchanges with them.
- ``exchange.py``: runs an exchange's collectives on the fleet, also in the background.
- ``transfer.py``: sends the outer state to a joining group while the others keep training.
- ``pace.py``: ``OwnPace``: a group's speed, and the steps that a slow group skips.
- ``polling.py``: the thread that answers for a group that is late for an exchange.
- ``round_log.py``: writes ``rounds.jsonl``, with one line for each merged exchange.
- ``protocol/``: the rules that all groups evaluate alike.
"""
