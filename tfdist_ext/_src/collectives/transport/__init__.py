"""Connections between the tasks of a process group.

Every task binds one address. A link carries bytes one way; `topology.py` decides which links exist from the start,
and the others are opened on first use. One engine a group (`engine.py`) owns every socket (`routes.py`) and tracks
the peers (`mesh.py`); the start-up protocol (`handshake.py`), the frames (`framing.py`), the addresses
(`addresses.py`) and the keys (`security.py`) are plain functions and state machines beside it.
Large messages use Unix sockets within a host (`bulk.py`) and, with a secret, AES-GCM between hosts
(`encrypted_links.py`). Within a host, callers send and receive data of up to 1 MiB themselves (`packets.py`).
"""
