"""State machines of the step, without clocks, threads or torch."""
