"""A queue's leader: dispatching to consumers, expiry, limits and dead-lettering."""
