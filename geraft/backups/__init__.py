"""Internal. Backups below a URL, and the continuous backup that adds the log to them (docs/operations/backups.md).

settings     ContinuousBackup: where a cluster is saved, how often, and for how long
location     BackupDirectory: the names of the files below a URL
transfers    Transfers: lists, reads, writes and deletes these files
connections  Connections: shares the file system of a URL between threads, and reconnects
ftp          the requests to an FTP server that fsspec gets wrong
denials      tells a denial of access from the other errors of a file system
segments     the bytes of a segment, which holds consecutive entries of the log
claim        Claim: which full backup belongs to a cluster, and whether it may save to a URL
joints       Stamp: whether two files have the same entry where they meet
retention    Retention: deletes the files that a new full backup has made unnecessary
saver        Saver: the loop that follows a cluster
trial        reads a saved segment, to show that a machine could continue the backup

A site runs the Saver through node/backup_process.py, and the trial through node/backup_trials.py.
cli/history.py reads the saved files.
"""
