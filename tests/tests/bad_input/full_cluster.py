"""Runs ordinary programs that write, on a cluster without space. Arguments: a mount, a local directory, the program `penstock`,
the file of the cluster. Each program uses a mount of its own, which does not know yet that the cluster is full.

Each program gets a directory with an old file `f` and has to put new content into it. If the program says that it has succeeded,
the new content must be there. Otherwise the programs that replace the file by renaming a new one must have left the old one."""

import contextlib, mmap, os, pickle, sqlite3, subprocess, sys, tempfile, zipfile

other, local, penstock, cluster = sys.argv[1:]
mount = os.path.join(local, 'fresh')
OLD, NEW = b'old content\n' * 5000, os.urandom(400_000)
new, script = os.path.join(local, 'new'), os.path.join(local, 'make-new')
open(new, 'wb').write(NEW)
# Like most programs, it does not look at the result of close(2).
open(script, 'w').write(f'#!{sys.executable}\nimport os\nos.write(1, open("{new}", "rb").read())\n')
os.chmod(script, 0o755)
subprocess.run(['tar', 'cf', 'new.tar', '--transform=s/new/f/', 'new'], cwd=local, check=True)
with zipfile.ZipFile(os.path.join(local, 'new.zip'), 'w') as archive:
    archive.write(new, 'f')


def mount_again():
    os.makedirs(mount, exist_ok=True)
    if os.path.ismount(mount):
        subprocess.run([penstock, 'umount', mount], check=True)
    arguments = [mount, '--transport=tcp', '--cluster', cluster, '--log-file', os.path.join(local, 'log')]
    subprocess.run([penstock, 'mount', *arguments], check=True, stdout=subprocess.DEVNULL)


def shell(text):
    return lambda: subprocess.run(['bash', '-c', text], check=True, stderr=subprocess.DEVNULL)


def child():
    with open('f.new', 'wb') as file:
        subprocess.run([script], stdout=file, check=True)
    os.rename('f.new', 'f')


def memmap():
    # As numpy.memmap does: the last byte is written first, and nothing is synced.
    with open('f.new', 'w+b') as file:
        file.seek(len(NEW) - 1)
        file.write(b'\0')
        file.flush()
        pages = mmap.mmap(file.fileno(), len(NEW))
    pages[:] = NEW
    del pages
    os.rename('f.new', 'f')


def saved():
    with tempfile.NamedTemporaryFile(dir='.', delete=False) as file:
        file.write(NEW)
    os.replace(file.name, 'f')


def pickled():
    with open('f.new', 'wb') as file:
        pickle.dump(NEW, file)
    os.replace('f.new', 'f')


def unpickled(path):
    return pickle.load(open(path, 'rb'))


def database():
    with contextlib.closing(sqlite3.connect('data.db')) as connection, connection:
        connection.execute('create table new (content)')
        connection.execute('insert into new values (?)', [NEW])


def from_database(path):
    with contextlib.closing(sqlite3.connect(f'file:{os.path.dirname(path)}/data.db?mode=ro', uri=True)) as connection:
        return connection.execute('select content from new').fetchone()[0]


def compiled():
    subprocess.run(['gcc', '-x', 'c', '-', '-o', 'f.new'], input=b'int main() { return 7; }', check=True, stderr=subprocess.DEVNULL)
    os.rename('f.new', 'f')


def run_program(path):
    return NEW if subprocess.run([path]).returncode == 7 else b''


def committed(path):
    return subprocess.run(['git', '-C', os.path.dirname(path), '-c', 'safe.directory=*', 'show', 'HEAD:f'], capture_output=True).stdout


GIT = 'git -c user.name=x -c user.email=x@x -c safe.directory=*'
# What each does, whether a failure must leave the old file, and how the new content is read if not from the file.
PROGRAMS = {
    'redirection': (shell(f'{script} > f.new && mv f.new f'), True),
    'redirection of several': (shell(f'(head -c 100000 {new}; tail -c +100001 {new}) > f.new && mv f.new f'), True),
    'child process': (child, True),
    'memory map': (memmap, True),
    'saved as a temporary file': (saved, True),
    'pickle': (pickled, True, unpickled),
    'install': (shell(f'install {new} f.new && mv f.new f'), True),
    'sed -i': (shell('sed -i s/old/new/ f'), True, lambda path: NEW if open(path, 'rb').read() == OLD.replace(b'old', b'new') else b''),
    'cp and mv': (shell(f'cp {new} f.new && mv f.new f'), True),
    'dd': (shell(f'dd if={new} of=f.new bs=4k status=none && mv f.new f'), True),
    'tee': (shell(f'set -o pipefail; cat {new} | tee f.new > /dev/null && mv f.new f'), True),
    'sort': (shell('sort -o f.new f && mv f.new f'), True, lambda path: NEW if open(path, 'rb').read() == OLD else b''),
    'gzip': (shell(f'gzip -c {new} > f.new && mv f.new f'), True, lambda path: subprocess.run(['gzip', '-dc', path], capture_output=True).stdout),
    'rsync': (shell(f'rsync {new} f'), True),
    'cp over the old file': (shell(f'cp {new} f'), False),
    'tar': (shell(f'tar xf {local}/new.tar'), False),
    'unzip': (lambda: zipfile.ZipFile(os.path.join(local, 'new.zip')).extractall(), False),
    'sqlite': (database, True, from_database),
    'compiler': (compiled, True, run_program),
    'git': (shell(f'{GIT} init -q . && cp {new} f && {GIT} add f && {GIT} commit -qm new'), False, committed),
}


def fill():
    """Fills the cluster, at last with single bytes."""
    number, size = 0, 4 << 20
    while size:
        number += 1
        try:
            file = os.open(os.path.join(other, f'filler-{number}'), os.O_CREAT | os.O_WRONLY)
            try:
                os.write(file, b'x' * size)
                os.fsync(file)
            finally:
                os.close(file)
        except OSError:
            size //= 4


names = {name: f'program-{number}' for number, name in enumerate(PROGRAMS)}
for name in names.values():
    os.mkdir(os.path.join(other, name))
    with open(os.path.join(other, name, 'f'), 'wb') as file:
        file.write(OLD)
        os.fsync(file.fileno())
fill()
wrong, succeeded = [], 0
for name, (program, keeps_old, *reads) in PROGRAMS.items():
    mount_again()
    os.chdir(os.path.join(mount, names[name]))
    try:
        program()
        has_succeeded = True
    except (OSError, subprocess.CalledProcessError, sqlite3.Error):
        has_succeeded = False
    os.chdir('/')
    succeeded += has_succeeded
    path = os.path.join(other, names[name], 'f')
    found = open(path, 'rb').read()
    if has_succeeded:
        read = reads[0] if reads else lambda path: open(path, 'rb').read()
        if read(path) != NEW:
            wrong.append(f'{name}: succeeded, but the new content is not there')
    elif keeps_old and found != OLD:
        wrong.append(f'{name}: failed, and the old file has {len(found)} bytes')
subprocess.run([penstock, 'umount', mount], check=True)
print(f'{succeeded} of {len(PROGRAMS)} programs found space')
assert not wrong, wrong
