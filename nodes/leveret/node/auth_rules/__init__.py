"""Scopes, LDAP queries and signing keys, which both the settings and the back ends read."""
