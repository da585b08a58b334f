"""Load tests for any broker that speaks AMQP 0-9-1.

The module `plan` describes a test, and the module `run` executes it.
"""
