"""Reaches the files of a cluster through a mount of this host, which needs no key and shares the caches of the host.

`files.Files`, `content.File` and `values.Batches` have the methods of `Cluster`, `File` and `Batches` of the compiled
module, with the same results and exceptions. So the rest of the package works with both (protocol TR16).
"""
