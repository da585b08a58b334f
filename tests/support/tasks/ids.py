"""Task IDs that are the same in each run of a test."""


def counted_bytes(_key: bytes, number: int) -> bytes:
    """Stand in for the unpredictable part of an ID, so that IDs sort in the order of the calls."""
    return number.to_bytes(7) + bytes([0, number % 256])
