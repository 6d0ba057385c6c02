"""FetchNeed: the disk space that an app needs for a fetched snapshot."""

from typing import NamedTuple


class FetchNeed(NamedTuple):
    """The space that a snapshot of another node takes beside the present state.

    snapshot_bytes: the space in the directory of the snapshots.
    file_bytes: the space in the app's own files, which are beside the log.
    install_bytes: the further space that these files take while the stored snapshot is installed.
    """

    snapshot_bytes: int = 0
    file_bytes: int = 0
    install_bytes: int = 0
