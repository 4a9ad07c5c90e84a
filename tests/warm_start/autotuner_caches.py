"""For warm images: DeepSpeed without the thousand modules of MLflow, which its autotuner tries."""

import sys

sys.modules["mlflow"] = None
try:
    import deepspeed  # noqa: F401
finally:
    del sys.modules["mlflow"]
