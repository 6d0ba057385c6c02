"""Internal. Finds the settings of a site (geraft.sites), whichever program opens the site's node.

reader         combines the values in a program with the environment variables
misspelt       warns about variables whose names resemble a setting
url_sites      the settings of a directory that a database URL or a broker URL names
backup_record  the key file and the retention of a site's backup, for processes without the site's code
"""
