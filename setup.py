"""The package description: the README, with its relative links as text, since an index shows no other page."""

import re
from pathlib import Path

from setuptools import setup

README = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
setup(long_description=re.sub(r"\[([^]]+)\]\((?!https?://|#)[^)]+\)", r"\1", README))
