"""What a rank measures, records and checks about its own steps."""
