"""manage.py geraft_import_media: copies the files of MEDIA_ROOT, or of another directory, into the cluster."""

from argparse import ArgumentParser
from pathlib import Path

from django.conf import settings
from django.core.files import File, storage
from django.core.management.base import BaseCommand, CommandError


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Copy the files of DIR into the default storage. It replaces no file, and may be run again. The import keeps"
        " the modification times, and needs a majority of the nodes. The site may be running or stopped."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("directory", metavar="DIR", nargs="?", help="By default MEDIA_ROOT.")

    def handle(self, directory: str | None = None, **_: object) -> None:
        source = settings.MEDIA_ROOT if directory is None else directory
        label = "MEDIA_ROOT" if directory is None else repr(directory)
        root, problems, count = Path(source), [], 0
        if not (source and root.is_dir() and hasattr(storage.default_storage, "uploads")):
            raise CommandError(f"{label} must be a directory, and the default of STORAGES must be a GeraftStorage")
        from geraft.db.upload_import import import_files  # needs the extra db, as a GeraftStorage does

        for path, problem in import_files(root, _import):
            if problem:
                problems.append(f"{str(path)!r}: {problem}")
            else:
                count += 1
        self.stdout.write(f"the cluster has {count} files of {label}")
        if problems:
            raise CommandError("\n".join(["all files were imported except these:", *problems]))


def _import(path: Path, name: str) -> None:
    """Store one file unless the storage has it. This uses the methods of the storage, which a subclass may override."""
    from geraft.db.upload_import import check_same_content

    with path.open("rb") as source:
        if not storage.default_storage.uploads.exists(name):
            storage.default_storage.write(name, File(source), mtime=path.stat().st_mtime)
        else:
            check_same_content(source, storage.default_storage.open(name).chunks())
