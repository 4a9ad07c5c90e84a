"""What ``torch.compile`` has built and learned, kept over restarts."""
