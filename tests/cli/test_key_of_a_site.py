"""The commands of a site use its BACKUP_KEY_FILE, also if the site has no continuous backup."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

import geraft
from geraft.cli import run_for_site
from geraft.sites import SiteSettings
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


def test_single_backup_is_encrypted_and_restored_with_the_key_in_the_code(tmp_path: Path) -> None:
    key, backup, members = tmp_path / "key", tmp_path / "monday", {"n1": free_addresses(1)[0]}
    key.write_text("ab" * 32)
    site = SiteSettings(str(tmp_path / "n1"), members=members, backup_key_file=str(key)).of_node(Structures)
    with geraft.open(site.directory, Structures, members=members) as store:
        store.dict("notes")["ann"] = "a private note"
        run_for_site(site, ["backup", str(backup)], standalone_mode=False)
    assert b"a private note" not in backup.read_bytes()

    new_site = replace(site, directory=str(tmp_path / "new"))
    run_for_site(new_site, ["restore", str(backup)], standalone_mode=False)
    with geraft.open(new_site.directory, Structures, members=members) as store:
        assert store.dict("notes")["ann"] == "a private note"
