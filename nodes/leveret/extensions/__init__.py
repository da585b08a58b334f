"""The requests that Leveret adds to AMQP, and their replies.

Each subject has a module, and `requests` lists them all. The broker and the client share them.
"""
