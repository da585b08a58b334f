"""Client connections: the listener, the handshake, and each connection's actor."""
