"""Where a rank saves its state: with the snapshot manager, or directly in checkpoints."""
