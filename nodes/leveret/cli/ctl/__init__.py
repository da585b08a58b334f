"""`leveret ctl`, the operator's commands for a running node."""
