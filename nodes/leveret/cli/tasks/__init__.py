"""The task queue commands: workers, remote control, events and a shell."""
