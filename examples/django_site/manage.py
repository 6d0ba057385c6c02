"""Run the site from the root of the clone:

    GERAFT_DIRECTORY=~/example-data/shop python examples/django_site/manage.py runserver

Then open http://127.0.0.1:8000 in a browser. The pages below /orders/ need the command `migrate` first.
"""

import os
import sys

from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
execute_from_command_line(sys.argv)
