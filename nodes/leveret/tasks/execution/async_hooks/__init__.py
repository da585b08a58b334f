"""Lets the blocking hooks of an `async def` task use both its asyncio loop and Django's ORM.

`execution/hook_thread.py` loads this package for the apps that need it.
"""
