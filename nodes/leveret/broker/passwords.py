"""Password records: how a password is stored, and how definitions write that. Pure.

A password is usually stored as two scrypt digests. This release compares the quick one, so that a
thousand devices can log in within seconds after a restart. Nodes of earlier releases compare the
slow one, whose salt is the quick digest with its own salt: to them it is a salt like any other.

Whoever steals a record can test guesses against the quick digest, too. So users with a management
tag get only the slow one, which is the record of the first release.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from leveret.catalog.model import PasswordHash

Hasher: TypeAlias = Callable[[bytes, bytes], PasswordHash]
"""Makes the record of a password and a salt."""

_MANAGEMENT_TAGS: Final = frozenset({"administrator", "monitoring", "policymaker", "management"})

SALT_BYTES: Final = 16
_QUICK_BYTES: Final = 32
_QUICK_COST: Final = 2**9
"""0.5 MiB and some 1.5 ms for each guess."""
_SLOW_COST: Final = 2**14
"""16 MiB and some 50 ms; also the only digest in records of earlier releases."""
_BLOCK_SIZE: Final = 8

_ALGORITHMS: Final = {
    "rabbit_password_hashing_md5": ("md5", 4, 16),
    "rabbit_password_hashing_sha256": ("sha256", 4, 32),
    "rabbit_password_hashing_sha512": ("sha512", 4, 64),
    "leveret_password_hashing_scrypt": ("scrypt", SALT_BYTES, 64),
    "leveret_password_hashing_quick_scrypt": ("scrypt", SALT_BYTES + _QUICK_BYTES, 64),
}
"""The algorithms' names in definitions: our name, and the bytes of salt and digest. RabbitMQ does
not know the last two, and earlier releases do not know the last."""
_BY_LENGTH: Final = {
    -(-(salt_bytes + digest_bytes) // 3) * 4: algorithm
    for algorithm, (name, salt_bytes, digest_bytes) in _ALGORITHMS.items()
    if name != "scrypt"
}
"""RabbitMQ's algorithms by the length of their hashes in base64."""


def hash_password(password: bytes, salt: bytes) -> PasswordHash:
    """Return the record of `password`; some 50 ms of work without the GIL.

    salt: 16 random bytes, fresh for each password.
    """
    return hash_slowly(password, salt + _scrypt(password, salt, _QUICK_COST, _QUICK_BYTES))


def hash_slowly(password: bytes, salt: bytes) -> PasswordHash:
    """Return a record of `password` that has no quick digest."""
    return PasswordHash("scrypt", salt, _scrypt(password, salt, _SLOW_COST, 64))


def hasher_for(tags: Iterable[str], configured: Hasher) -> Hasher:
    """Return how a new password of a user with these tags is hashed."""
    is_manager = not _MANAGEMENT_TAGS.isdisjoint(tags)
    return hash_slowly if is_manager and configured is hash_password else configured


def needs_rehash(record: PasswordHash, tags: Iterable[str], configured: Hasher) -> bool:
    """Return whether a record has a quick digest that its user must not have."""
    has_quick = record.algorithm == "scrypt" and not is_slow(record)
    return has_quick and (configured is hash_slowly or not _MANAGEMENT_TAGS.isdisjoint(tags))


def hash_as_rabbitmq(password: bytes, salt: bytes) -> PasswordHash:
    """Return the record that RabbitMQ makes of `password`, with the first 4 bytes of `salt`."""
    short = salt[:4]
    return PasswordHash("sha256", short, hashlib.sha256(short + password).digest())


def verify_password(record: PasswordHash, password: bytes) -> bool:
    """Return whether `password` belongs to `record`; for scrypt slow, and without the GIL."""
    match record.algorithm:
        case "scrypt" if len(record.salt) == SALT_BYTES + _QUICK_BYTES:
            salt, expected = record.salt[:SALT_BYTES], record.salt[SALT_BYTES:]
            digest = _scrypt(password, salt, _QUICK_COST, _QUICK_BYTES)
        case "scrypt":
            expected = record.hash
            digest = _scrypt(password, record.salt, _SLOW_COST, 64)
        case "md5" | "sha256" | "sha512":
            expected = record.hash
            digest = hashlib.new(record.algorithm, record.salt + password).digest()
        case _:
            return False  # of a later release: nobody logs in until this node is upgraded
    return hmac.compare_digest(digest, expected)


def is_slow(record: PasswordHash) -> bool:
    """Return whether a password takes long to compare: the record has no quick digest."""
    return record.algorithm == "scrypt" and len(record.salt) == SALT_BYTES


def is_known_hash(algorithm: str | None, encoded: str) -> bool:
    """Return whether passwords can be compared with a hash from definitions, if it is whole."""
    return _name_of(algorithm, encoded) in _ALGORITHMS


def import_password_hash(algorithm: str | None, encoded: str) -> PasswordHash:
    """Return the record for a hash from definitions, RabbitMQ's or ours.

    algorithm: the definitions' `hashing_algorithm`; None: the one whose hashes have this length,
        as up to RabbitMQ 3.5, which only had MD5. encoded: base64 of salt and digest.

    Raises:
        ValueError: the algorithm is unknown, or the text is not such a hash.
    """
    known = _name_of(algorithm, encoded)
    if known not in _ALGORITHMS:
        raise ValueError(f"unknown hashing algorithm {algorithm!r}")
    name, salt_bytes, digest_bytes = _ALGORITHMS[known]
    salted = base64.b64decode(encoded, validate=True)
    if len(salted) != salt_bytes + digest_bytes:
        raise ValueError(
            f"the password hash has {len(salted)} bytes, which is the wrong length for the "
            f"algorithm {name}"
        )
    return PasswordHash(name, salted[:salt_bytes], salted[salt_bytes:])


def export_password_hash(record: PasswordHash) -> tuple[str, str]:
    """Return `hashing_algorithm` and hash for definitions, as `import_password_hash` takes them.

    Raises:
        ValueError: the record is of a later release.
    """
    for algorithm, (name, salt_bytes, _) in _ALGORITHMS.items():
        if (name, salt_bytes) == (record.algorithm, len(record.salt)):
            return algorithm, base64.b64encode(record.salt + record.hash).decode("ascii")
    raise ValueError(f"unknown hashing algorithm {record.algorithm!r}")


def _name_of(algorithm: str | None, encoded: str) -> str:
    """Return RabbitMQ's name for an algorithm; LavinMQ writes SHA256, and uses bcrypt."""
    if algorithm is None:
        if encoded.startswith("$"):
            return "bcrypt"
        return _BY_LENGTH.get(len(encoded), "rabbit_password_hashing_sha256")
    if algorithm.lower() in {"md5", "sha256", "sha512"}:
        return f"rabbit_password_hashing_{algorithm.lower()}"
    return algorithm


def _scrypt(password: bytes, salt: bytes, cost: int, size_bytes: int) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=cost, r=_BLOCK_SIZE, p=1, dklen=size_bytes)
