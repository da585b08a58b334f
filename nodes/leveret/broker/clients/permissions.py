"""Permission checks for one connection's user and virtual host."""

from __future__ import annotations

from leveret.actors import Ref
from leveret.amqp import errors
from leveret.broker.access import AccessRight, ResourceKind, ResourceRefused, TopicAccessRight
from leveret.broker.publishing.batch import PublishBatch
from leveret.catalog.model import Exchange

from .services import BrokerServices
from .session import Session


class ClientPermissions:
    """Checks a client's permissions, and raises AMQP errors when access is denied."""

    def __init__(self, services: BrokerServices, session: Session) -> None:
        self._services = services
        self._user = session.user
        self._vhost = session.vhost
        self.client_id: str | None = None
        """The client identifier, if it is an MQTT client."""

    def check_resource(self, kind: ResourceKind, name: str, right: AccessRight) -> None:
        """Check that the user has the permission `right` on a queue or exchange.

        Raises:
            AmqpError: 403, its permissions do not allow it.
        """
        try:
            self._services.access.check_resource(self._user, self._vhost, kind, name, right)
        except ResourceRefused as error:
            raise errors.access_refused(str(error)) from None

    def check_topic(self, exchange: Exchange, routing_key: str, right: TopicAccessRight) -> None:
        """Check the user's topic permission for a routing key, if this is a topic exchange.

        Raises:
            AmqpError: 403, its topic permissions do not allow it.
        """
        if exchange.type != "topic":
            return
        try:
            self._services.access.check_topic(
                self._user,
                self._vhost,
                exchange.name,
                routing_key,
                right,
                client_id=self.client_id,
            )
        except ResourceRefused as error:
            raise errors.access_refused(str(error)) from None

    def may_impersonate(self) -> bool:
        """Return whether the user may publish with another user's `user_id`."""
        user = self._services.catalog.model.user(self._user)
        return user is not None and "impersonator" in user.tags

    def authorize_publish(self, exchange: str, routing_key: str) -> Ref[PublishBatch] | None:
        """Check a publish, and return the exchange's actor or None if it is unknown here.

        Raises:
            AmqpError: 403 if the exchange is internal, or the user may not write to it with this
                key.
        """
        self.check_resource("exchange", exchange, "write")
        known = self._services.catalog.model.exchange(self._vhost, exchange)
        if known is None:
            return None
        if known.internal:
            message = f"cannot publish to internal exchange '{exchange}' in vhost '{self._vhost}'"
            raise errors.access_refused(message)
        self.check_topic(known, routing_key, "write")
        return self._services.directory.exchange(self._vhost, exchange)
