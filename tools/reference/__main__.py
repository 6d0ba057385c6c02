"""Write the files of the reference."""

from .documents import DIRECTORY, generate

for name, text in generate().items():
    (DIRECTORY / name).write_text(text, encoding="utf-8")
