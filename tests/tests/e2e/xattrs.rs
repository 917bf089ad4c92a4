//! Metadata that backups and copies preserve besides the content: extended attributes, including
//! ACLs, which also control access.

use tests::{cluster::Cluster, run};

const ATTRIBUTES: &str = r"
import errno, os, sys
path = sys.argv[1]
def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        assert False, 'no error'
open(path, 'w').close()
assert os.listxattr(path) == []
fails(errno.ENODATA, os.getxattr, path, 'user.origin')
os.setxattr(path, 'user.origin', bytes(range(256)), os.XATTR_CREATE)
fails(errno.EEXIST, os.setxattr, path, 'user.origin', b'x', os.XATTR_CREATE)
os.setxattr(path, 'trusted.empty', b'')
os.setxattr(path, 'user.large', b'l' * 60000)
fails(errno.ENOSPC, os.setxattr, path, 'user.second', b'l' * 60000)
os.removexattr(path, 'user.large')
os.setxattr(os.path.dirname(path), 'user.of.directory', b'd')
";

const KEPT: &str = r"
import os, sys
for path in sys.argv[1:]:
    assert sorted(os.listxattr(path)) == ['trusted.empty', 'user.origin'], os.listxattr(path)
    assert os.getxattr(path, 'user.origin') == bytes(range(256))
    assert os.getxattr(path, 'trusted.empty') == b''
";

#[test]
fn extended_attributes_are_kept_and_copied() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let path = |name: &str| cluster.mount().join(name).display().to_string();
    run::ok("python3", ["-c", ATTRIBUTES, &path("file")]);
    run::ok("cp", ["-a", &path("file"), &path("copy")]);
    cluster.remount();
    run::ok("python3", ["-c", KEPT, &path("file"), &path("copy")]);
}

const ACLS: &str = r"
import os, struct, sys
root, nobody = sys.argv[1], 0xffffffff
access, default = 'system.posix_acl_access', 'system.posix_acl_default'
def acl(*entries):
    return struct.pack('<I', 2) + b''.join(struct.pack('<HHI', *entry) for entry in entries)
def may(user, mode, path):
    child = os.fork()
    if child == 0:
        os.setgroups([]), os.setgid(user), os.setuid(user)
        try:
            open(path, mode).close()
        except PermissionError:
            os._exit(13)
        os._exit(0)
    return {0: True, 13: False}[os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])]
def mode(path):
    return os.stat(path).st_mode & 0o777
path = root + '/shared'
open(path, 'w').close()
os.chmod(path, 0o600)
assert not may(4711, 'r', path)
os.setxattr(path, access, acl((1, 6, nobody), (2, 4, 4711), (4, 0, nobody), (16, 4, nobody), (32, 0, nobody)))
assert mode(path) == 0o640
assert may(4711, 'r', path) and not may(4711, 'a', path) and not may(4712, 'r', path)
os.chmod(path, 0o600)
assert not may(4711, 'r', path)
os.chmod(path, 0o640)
team = root + '/team'
os.mkdir(team)
os.setxattr(team, default, acl((1, 7, nobody), (2, 7, 4711), (4, 5, nobody), (16, 7, nobody), (32, 0, nobody)))
os.umask(0o077)
open(team + '/new', 'w').close()
assert mode(team + '/new') == 0o660 and may(4711, 'a', team + '/new')
open(root + '/private', 'w').close()
assert mode(root + '/private') == 0o600 and os.listxattr(root + '/private') == []
";

const STILL_SHARED: &str = r"
import os, struct, sys
for path in sys.argv[1:]:
    value = os.getxattr(path, 'system.posix_acl_access')
    assert struct.unpack_from('<HHI', value, 12) == (2, 4, 4711), value
";

#[test]
fn acls_control_access_and_are_copied() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let path = |name: &str| cluster.mount().join(name).display().to_string();
    run::ok(
        "python3",
        ["-c", ACLS, &cluster.mount().display().to_string()],
    );
    run::ok("cp", ["-a", &path("shared"), &path("copy")]);
    cluster.remount();
    run::ok(
        "python3",
        ["-c", STILL_SHARED, &path("shared"), &path("copy")],
    );
}
