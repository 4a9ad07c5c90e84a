"""The features of the coordinator of a job."""
