"""Ends the calls whose messages have left their queues unrun, however that happened."""
