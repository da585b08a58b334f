"""One node's replica of a Raft group, and the actor that runs it."""
