"""The parts of the result classes."""
