"""Turns signatures into messages and sends them. Start with `sender.py`.

`call_planner` makes a `Plan` of a call, and one of the `destinations` takes it. `planner` assigns
task IDs and decides which messages to send. `message_builder` builds them, after `options` has
validated the options. `unique` prevents duplicate calls.
"""
