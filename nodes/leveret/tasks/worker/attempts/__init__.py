"""The state of an attempt and the decisions about it, which all of a worker's stages share."""
