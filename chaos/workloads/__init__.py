"""The clients that run against a real cluster and record events for the checkers."""
