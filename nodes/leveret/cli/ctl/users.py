"""`leveret ctl`: users, and what they may do."""

from __future__ import annotations

import click

from leveret.cli.ctl.target import Target, asks
from leveret.management.click_commands import help_of, secret
from leveret.management.operations.users import authenticate_user


@click.command("authenticate_user", help=help_of(authenticate_user.help))
@click.argument("user")
@click.argument("password", required=False, callback=secret(is_new=False))
@asks
def _authenticate_user(*, target: Target, user: str, password: str) -> None:
    target.do(authenticate_user, user=user, password=password)
    target.say({"outcome": "authenticated"}, f'the password of user "{user}" is correct')
