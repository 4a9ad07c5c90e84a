"""The process that sends a launch's notifications to a webhook or a command."""
