"""Pipeline parallelism on torch.distributed.pipelining, and CheckFree recovery of lost stages."""
