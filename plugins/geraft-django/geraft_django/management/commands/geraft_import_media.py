"""manage.py geraft_import_media: copies the files of MEDIA_ROOT into the cluster."""

from pathlib import Path

from django.conf import settings
from django.core.files import File, storage
from django.core.management.base import BaseCommand, CommandError


class Command(BaseCommand):  # type: ignore[misc]
    help = "Copy the files of MEDIA_ROOT into the default storage. It replaces no file, and may be run again."

    def handle(self, **_: object) -> None:
        root, problems, count = Path(settings.MEDIA_ROOT), [], 0
        if not (settings.MEDIA_ROOT and root.is_dir() and hasattr(storage.default_storage, "uploads")):
            raise CommandError("MEDIA_ROOT must be a directory, and the default of STORAGES must be a GeraftStorage")
        for path in sorted(root.rglob("*")):
            try:
                _import(path, path.relative_to(root).as_posix())
                count += path.is_file()
            except (OSError, ValueError) as error:
                problems.append(f"{str(path)!r}: {error}")
        self.stdout.write(f"the cluster has {count} files of MEDIA_ROOT")
        if problems:
            raise CommandError("\n".join(["all files were imported except these:", *problems]))


def _import(path: Path, name: str) -> None:
    """Store one file unless the storage has it. Raises FileExistsError if the stored file differs."""
    if path.is_symlink() or not (path.is_file() or path.is_dir()):
        raise ValueError("it is a symbolic link or a special file")
    if path.is_dir():
        next(path.iterdir(), None)  # raises for an unreadable directory, which rglob skips silently
        return
    with path.open("rb") as source:
        if not storage.default_storage.uploads.exists(name):
            storage.default_storage.write(name, File(source), mtime=path.stat().st_mtime)
        elif any(source.read(len(one)) != one for one in storage.default_storage.open(name).chunks()) or source.read(1):
            raise FileExistsError("the cluster has a file of this name with other content")
