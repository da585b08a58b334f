"""The logs to which queues submit their commands, for replicated and for transient queues."""
