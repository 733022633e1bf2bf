"""Files of checksummed records: the Raft journal, and the log of before-images."""
