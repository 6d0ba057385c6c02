"""The web page of a cluster for operators, and its JSON API.

Every node serves them on its port once this package is installed. `site` returns a WSGI application to mount elsewhere,
and `geraft web` serves it on the operator's own machine. The plugin reads one environment variable:

- GERAFT_WEB_HOSTS: Additional host names under which the status page of geraft-web answers, separated by commas.

site       Site: the WSGI application, which finds the route and turns exceptions into responses
routes     ROUTES: the requests of the API, with the role that each needs
openapi    the description of the API for programs
guard      rejects requests that another site makes a browser send
data       the key-value store, structures, and the log
changes    members, leaders, settings, snapshots and backups
command    geraft web
page/      files for the browser: plain HTML, CSS and one ES module
"""

from geraft_web.site import Site, page, site

__all__ = ["Site", "page", "site"]
