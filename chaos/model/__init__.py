"""An executable specification of queues and streams, and random scripts that test the broker by it.

Read `queue.py` and `stream.py`, which are the specification. `steps.py` lists what a script can do,
`generate.py` draws a script from a seed, `run.py` runs it in a simulated cluster, and `shrink.py`
shortens a script that fails.
"""
