"""Support for projects that were written for earlier releases."""
