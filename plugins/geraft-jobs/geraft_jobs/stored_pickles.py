"""Importing this module lets `pickle` find geraft's classes under the paths by which 0.8.0 and before pickled them.

Such a pickle may be a message or a result of Celery's serializer "pickle", or a job in a store of APScheduler. These
libraries call `pickle` themselves, so they can't be given the unpickler of geraft.security.signed_pickles.
"""

import sys
from importlib import import_module

from geraft.security.signed_pickles import PICKLED_MODULES

sys.modules.update({pickled: import_module(present) for pickled, present in PICKLED_MODULES.items()})
