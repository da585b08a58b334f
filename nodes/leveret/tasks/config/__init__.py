"""An app's settings."""
