"""What a rank records for job-wide diagnosis: collectives, step times and digests."""
