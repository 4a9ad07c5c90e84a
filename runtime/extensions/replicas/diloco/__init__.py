"""DiLoCo: replica groups train apart and exchange pseudo-gradients now and then."""
