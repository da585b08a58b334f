"""Authenticated links between nodes, which carry MessagePack messages.

Other packages use the links only through `Peers`.
"""

from .buffers import ATTACHMENT_BYTES_MIN, BufferList, attach_if_large
from .config import TransportConfig
from .errors import FrameError, HandshakeRefused, OutdatedFolder, TransportError
from .formats import Format
from .identity import Address, Identity, NodeId
from .join_client import JoinResult, JoinUnreachable, join_cluster
from .join_frames import JoinAdmission, JoinRequest
from .leases import LapseCounter
from .messages import PeerMessage, typed_handler
from .peers import Peers
from .requests import Requests, RequestType, Unreachable
from .security import (
    CertificateAuthority,
    ClusterCredentials,
    TlsFiles,
    create_cluster_credentials,
    new_token,
)
from .sockets import SocketFactory, receive, send_now
from .verdicts import PeerState

__all__ = [
    "ATTACHMENT_BYTES_MIN",
    "Address",
    "BufferList",
    "CertificateAuthority",
    "ClusterCredentials",
    "Format",
    "FrameError",
    "HandshakeRefused",
    "Identity",
    "JoinAdmission",
    "JoinRequest",
    "JoinResult",
    "JoinUnreachable",
    "LapseCounter",
    "NodeId",
    "OutdatedFolder",
    "PeerMessage",
    "PeerState",
    "Peers",
    "RequestType",
    "Requests",
    "SocketFactory",
    "TlsFiles",
    "TransportConfig",
    "TransportError",
    "Unreachable",
    "attach_if_large",
    "create_cluster_credentials",
    "join_cluster",
    "new_token",
    "receive",
    "send_now",
    "typed_handler",
]
