"""How a fleet's processes connect: TLS between hosts, and one TCP port for each host."""
