"""Names the planner's actions in words, because a class name means nothing to an operator."""

import re

TITLES = {
    "Abandon": "Abandon a change of the sync set",
    "Admit": "Admit a replica",
    "Adopt": "Resume the lease",
    "Arm": "Give the guard its deadline",
    "AskSwitchover": "Request a switchover",
    "BeginEpoch": "Begin a new epoch",
    "BeginHandover": "Begin a switchover",
    "Claim": "Become the primary",
    "Clone": "Copy the database from another node",
    "Convert": "Convert the data to the new version",
    "CutStrangers": "Lock out unknown replicas",
    "Demote": "Become a replica",
    "Drain": "Apply the received transactions",
    "DropLease": "Release an unused lease",
    "EndRequest": "Answer an operator's request",
    "EndTask": "Finish an operator's task",
    "Exclude": "Disconnect a replica",
    "FailRestore": "Give up the restore",
    "FailUpgrade": "Give up the upgrade",
    "Follow": "Replicate from another node",
    "ForgetOldData": "Delete the replaced data",
    "GiveUp": "Step down",
    "HoldLease": "Take a lease in advance",
    "InheritMark": "Take over the mark on the donor's data",
    "Initialise": "Create the database",
    "Kill": "Kill the database server",
    "Mark": "Begin a change of the sync set",
    "OfferHandover": "Offer the primary role",
    "Open": "Accept writes",
    "Overrule": "Overrule a mismatch",
    "Relink": "Reuse the files of the old version",
    "Reseed": "Switch to the restored data",
    "Rewind": "Undo diverged transactions",
    "Salvage": "Apply the relay log",
    "SaveDiverged": "Check for diverged transactions",
    "Seal": "Stop following the old primary",
    "SetAckOn": "Set when replicas acknowledge",
    "SetAcks": "Set how many replicas must acknowledge",
    "Start": "Start the database server",
    "StopAtEnd": "Stop at the end of the log",
    "Swap": "Record the new sync set",
    "WithdrawHandover": "Cancel the switchover",
}
"""The actions whose class name does not explain them."""


def title_of(action: str) -> str:
    """Return the title for a class name. By default, `StopWrites` becomes "Stop writes"."""
    return TITLES.get(action) or re.sub(r"(?<=[a-z])(?=[A-Z])", " ", action).capitalize()


def verb_of(action: str) -> str:
    """Return the title as a part of a sentence, such as `failed to start the database server`."""
    title = title_of(action)
    return title[:1].lower() + title[1:]
