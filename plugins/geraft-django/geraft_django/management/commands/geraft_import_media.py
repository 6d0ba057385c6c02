"""manage.py geraft_import_media: copies the files of MEDIA_ROOT, or of another directory, into the cluster."""

from argparse import ArgumentParser
from pathlib import Path

from django.conf import settings
from django.core.files import File, storage
from django.core.management.base import BaseCommand, CommandError


class Command(BaseCommand):  # type: ignore[misc]
    help = "Copy the files of DIR into the default storage. It replaces no file, and may be run again."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("directory", metavar="DIR", nargs="?", help="By default MEDIA_ROOT.")

    def handle(self, directory: str | None = None, **_: object) -> None:
        source = settings.MEDIA_ROOT if directory is None else directory
        label = "MEDIA_ROOT" if directory is None else repr(directory)
        root, problems, count = Path(source), [], 0
        if not (source and root.is_dir() and hasattr(storage.default_storage, "uploads")):
            raise CommandError(f"{label} must be a directory, and the default of STORAGES must be a GeraftStorage")
        for path in sorted(root.rglob("*")):
            try:
                _import(path, path.relative_to(root).as_posix())
                count += path.is_file()
            except (OSError, ValueError) as error:
                problems.append(f"{str(path)!r}: {error}")
        self.stdout.write(f"the cluster has {count} files of {label}")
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
