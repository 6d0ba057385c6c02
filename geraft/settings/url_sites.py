"""Finds the settings with which to open a node if a database URL or a broker URL names its data directory. They come
from the URL, from a site that this process has loaded, and from the environment (docs/sites/processes.md).

The directory gets all settings of a site only if it is the directory of that site. Another node must take neither the
site's address nor its backup.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from geraft.backups.settings import KEEP_DAYS_MAX
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.settings.backup_record import with_recorded_settings
from geraft.settings.misspelt import warn_of_misspelt_variables
from geraft.settings.reader import read_site_settings, site_variables
from geraft.sites import SETTING_NAMES, Site, SiteSettings, read_setting

log = Logger(__name__)

LOADED_SITES: list[Callable[[], Iterable[SiteSettings]]] = []
"""Functions that framework plugins register. Each returns the settings of the sites that this process has loaded."""


class UrlSite(Site):
    """The node of a URL. The site's code may have further settings, which this process does not see."""

    _opener = "url"

    def first_members(self, id: str) -> dict[str, str] | None:
        """Without a list the stored members apply. A list of this node alone could replace them."""
        from geraft.opening import storage_in
        from geraft.storage.identity_file import read_identity

        if self.is_alone and (self.role == "attach" or read_identity(storage_in(self.directory).path) is not None):
            return None
        return super().first_members(id)


def read_url_settings(
    directory: str, options: Mapping[str, Any], option_noun: str, general_names: Collection[str]
) -> SiteSettings:
    """Return the settings of the directory. Raises ConfigError.

    options: the settings in the URL or its options, by the names in SETTING_NAMES. They take precedence, except over
    the members of a site that this process has loaded.
    option_noun: the words before the name of such an option in an error, such as "the URL parameter".
    general_names: the settings whose variables apply to any directory.
    """
    given: dict[str, Any] = {}
    if loaded := _loaded_sites_of(directory):
        given = {name: getattr(loaded[-1], name.lower()) for name in SETTING_NAMES}
        if given["ROLE"] != "spawn":
            del given["ROLE"]  # the other roles describe the processes of the site, and not the node
    elif not _is_same(_directory_in_environment(), directory):
        given = {name: None for name in SETTING_NAMES if name not in general_names}
    for name, value in options.items():
        if value:
            SiteSettings.read({name: value}, f"{option_noun} {name.lower().removesuffix('_dir')}")
            given[name] = value
    if loaded and (loaded[-1].members or loaded[-1].join):
        given["MEMBERS"] = loaded[-1].members
    warn_of_misspelt_variables([name for name, value in given.items() if value])
    settings = read_site_settings(given | {"DIRECTORY": None})
    return settings._replace(
        directory=directory,
        setting_format=f"{option_noun} id",  # a Site names a setting only if it can't find its id
        join=None if settings.members else settings.join,
        secret=None if settings.tls_dir else settings.secret,
    )


def site_of_url(settings: SiteSettings, app: Callable[[], Any]) -> Site:
    """Return the Site that opens the node. Log an error if this process may run the node without the site's backup.

    The process starts anyway. It gives the node up to any process that can make the backup.
    """
    site = UrlSite(**vars(settings.of_node(app)))
    if site.role == "attach":
        return replace(site, backup=None)
    if site.backup is not None:
        try:
            has_code = bool(_loaded_sites_of(site.directory))
            backup = site.backup if has_code else with_recorded_settings(site.directory, site.backup)
            backup.check()
        except ConfigError as error:
            log.error("this process makes no backup while it runs the node of %s: %s", site.directory, error)
            return replace(site, backup=None)
        if site.backup.keep_days < backup.keep_days == KEEP_DAYS_MAX:
            log.warning("this process deletes no old backups until you set GERAFT_BACKUP_KEEP_DAYS")
        return replace(site, backup=backup)
    if "BACKUP_URL" in site_variables() and not _directory_in_environment() and not _loaded_sites():
        log.error(
            "this process makes no backup while it runs the node of %s, because GERAFT_BACKUP_URL applies only to the"
            " directory of the site: name that directory in GERAFT_DIRECTORY",
            site.directory,
        )
    return site


def _loaded_sites() -> list[SiteSettings]:
    return [site for find in LOADED_SITES for site in find()]


def _loaded_sites_of(directory: str) -> list[SiteSettings]:
    return [site for site in _loaded_sites() if _is_same(site.directory, directory)]


def _directory_in_environment() -> str:
    return read_setting("DIRECTORY", site_variables().get("DIRECTORY")) or ""


def _is_same(first: str, second: str) -> bool:
    return bool(first) and os.path.realpath(first) == os.path.realpath(second)
