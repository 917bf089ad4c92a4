"""An LMDB lies in a data set. Opening it for reading works only if its lock file answers EROFS."""

import errno
import os

from case import admin, end, get, own_cluster, put

data, cluster = own_cluster("--bucket")
source, place = os.path.join(data, "bucket/train"), os.path.join(data, "mnt/train")
os.mkdir(source)
for name in ["data.mdb", "lock.mdb"]:
    put(os.path.join(source, name), bytes(8192))
admin("dataset", "add", "s3://local/train", "/train", cluster=cluster)
assert get(os.path.join(place, "data.mdb")) == bytes(8192)
says_writable = os.access(os.path.join(place, "lock.mdb"), os.W_OK)
try:
    os.close(os.open(os.path.join(place, "lock.mdb"), os.O_RDWR | os.O_CREAT, 0o644))
except OSError as error:
    end(
        error.errno == errno.EROFS,
        f'opening lock.mdb says "{error.strerror}"' + ", and access(2) says that it can be written" * says_writable,
    )
end(True, "the lock file can be opened")
