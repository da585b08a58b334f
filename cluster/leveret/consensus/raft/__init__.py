"""The Raft engine: PySyncObj's core, and the code that makes it safe and fast."""
