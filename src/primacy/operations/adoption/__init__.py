"""`primacy adopt`: moves a running database server, the source, into a new cluster.

Every data node gets a physical copy of the source in its `incoming` directory (`copying`). Instead
of joining elections, its agent runs that copy as a replica of the source (`follower`). The cutover
stops writes on the source, waits until every copy has its last transaction, and commits in the
store (`cutover`). Each copy then becomes its node's data directory, and the nodes elect a primary.
Nothing is copied during the pause, so its length does not depend on the size of the data.
"""

STATE_NAME = "adoption.json"
"""This file exists in a node's state directory from the end of the copy until the cutover."""
