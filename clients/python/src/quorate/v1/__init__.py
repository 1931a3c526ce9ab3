"""Messages and gRPC stubs of the protocol. The script `generate` writes the other files."""
