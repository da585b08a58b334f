"""The state of a node: its configuration, members, definitions, alarms and log."""
