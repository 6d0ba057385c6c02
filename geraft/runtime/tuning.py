"""Changes settings of a node that runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields

from geraft.common.logs import Logger
from geraft.config import Config, is_same_on_all
from geraft.core.settings import Settings
from geraft.runtime.news import Tuning
from geraft.runtime.node_components import Parts
from geraft.runtime.settings import settings_of

log = Logger(__name__)


class Tuner:
    """Knows the settings in force. also: who goes by them beside the node's parts; told each new Config."""

    def __init__(self, config: Config, parts: Parts, label: str) -> None:
        self.config = config
        self.also: list[Callable[[Config], None]] = []
        self._parts = parts
        self._label = label

    def tuning(self, changes: Mapping[str, float]) -> Tuning:
        """What to hand to the node loop for settings to be changed; its result is the new Config."""
        return Tuning(lambda: self._tune(dict(changes)))

    def _tune(self, changes: Mapping[str, float]) -> tuple[Config, Settings]:
        """Change settings, or nothing and raise ConfigError. On the node loop, between two steps of the core."""
        old, config = self.config, self.config.tuned(changes)
        settings = settings_of(config)
        self.config = config
        self._parts.tune(settings)
        for tell in self.also:
            tell(config)
        for setting in fields(config):
            before, after = getattr(old, setting.name), getattr(config, setting.name)
            if before != after:
                todo = ": see that all nodes of the cluster get it" if is_same_on_all(setting) else ""
                log.warning("%s: %s is now %s, not %s%s", self._label, setting.name, after, before, todo)
        return config, settings.core
