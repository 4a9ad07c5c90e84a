"""DeepSpeed's ZeRO state under a Session, and ftrain's checkpoint engine for DeepSpeed."""
