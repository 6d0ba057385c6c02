"""The package description: the README without pictures and relative links, since an index shows no other file."""

import re
from pathlib import Path

from setuptools import setup

README = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
TEXT = re.sub(r"^!\[.*\)\n\n", "", README, flags=re.MULTILINE)
setup(long_description=re.sub(r"\[([^]]+)\]\((?!https?://|#)[^)]+\)", r"\1", TEXT))
