"""Creates, stores, prunes and restores backups in a directory or an S3 bucket.

This package uses the following terms:

- A *repository* is the directory or bucket that holds the backups.
- A *run* backs up a set of spaces as of one moment, and the cluster's keys. It *references* these backups.
- A *standalone* backup has its own objects. It is either full, or incremental on a *base* backup.
- A *chain* is a standalone backup with all of its direct and indirect bases.
- A *packed* backup is a full backup of a small space, which shares one object (a *pack*) with many others.
- An *intent* announces a backup in progress, and a *deletion mark* announces a deletion in progress.
- The *origin* of a backup identifies its space, even if the name was reused. Its *owner* identifies the cluster.
- The *root* of a snapshot or backup is the Merkle root of its pages, and serves as the checksum of its content.
- A *drill* is a test restore, whose result is verified and then deleted.
"""
