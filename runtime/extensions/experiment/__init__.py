"""What a run trains, and which saved state belongs to which Session or trainer."""
