"""Features that the lower layers never name.  They join in through observers and interfaces."""
