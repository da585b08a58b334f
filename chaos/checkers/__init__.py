"""Pure functions that check a run's history and describe each broken guarantee."""
