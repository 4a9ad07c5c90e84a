"""Code in the processes of a command behind ``ftrain launch --attach``: it finds the job."""
