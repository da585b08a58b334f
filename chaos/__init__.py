"""Fault injection tests that check Leveret's guarantees. Not part of the installed package."""
