"""Internal. Code that the plugins for Django and Flask share, so that both kinds of sites behave alike.

site_store    opens the replicated object of a site, and applies the site's options for calls
site_directory  refuses a data directory that a deploy could delete
node_options  applies those options to the node of a site whose state machine is no replicated object
preloading    loads in advance the code that the services of a site will need
own_class     keeps the settings alone from opening the directory of a site's own class
first_leader  the wait of a starting process for the other machines
cache_reader  chooses how a site reads its cache
kept_values   the values of a cache that a process reads again without a message
site_cache    the writes of a site's cache: values that are too large, counters, and the warning about a full cache
fills         the sets after a miss, which wait in their request and travel as one entry
failure_reports  selects the failed requests that reach the error tracker of a site
"""
