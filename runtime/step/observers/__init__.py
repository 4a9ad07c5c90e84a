"""Features that follow a rank's steps without being part of the step's state machine."""
