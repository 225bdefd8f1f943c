"""Links between sites: the operations behind `primacy link`, and their side process."""
