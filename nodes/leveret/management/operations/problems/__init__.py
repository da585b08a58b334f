"""The list of problems. No check needs a majority: each node reports what it knows itself."""
