"""The pure state machines of the job coordinator and of the agents."""
