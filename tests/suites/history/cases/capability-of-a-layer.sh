# The key of a tree cannot read what was cut off before a file was copied there (protocol HI9).
# The client below speaks version 7 of the wire protocol, and needs GnuTLS and openssl.
up --storage 1
penstock admin tree create /tenant; penstock admin access create tenant "$T/tenant.toml" --tree /tenant
{ head -c 1100000 /dev/zero; echo SECRET; } > report; cp report report.orig; truncate -s 1100000 report; cp report tenant/report; sync tenant/report
cat > "$T/client.py" <<'END'
import ctypes as C, json, os, re, socket, struct, subprocess, sys
G, file, layer = C.CDLL('libgnutls.so.30'), int(sys.argv[2]), int(sys.argv[3])
listed = lambda noun: json.loads(subprocess.check_output(['penstock', 'admin', noun, 'list', '--json']))
secret = bytes.fromhex('302e020100300506032b657004220420' + re.search(r'(?m)^key = "(\w+)"', open(sys.argv[1]).read())[1])
public = subprocess.check_output('openssl pkey -inform DER -pubout -outform DER'.split(), input=secret)
varints = lambda *all: b''.join(bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varints(n >> 7) for n in all)
class Datum(C.Structure):
    _fields_ = [('data', C.c_char_p), ('size', C.c_uint)]
def crc(data, c=0xffffffff):
    for byte in data:
        c ^= byte
        for _ in range(8):
            c = c >> 1 ^ 0x82F63B78 * (c & 1)
    return c ^ 0xffffffff
def frame(kind, body, service=0, method=0, table=b''):
    head = b'PNST' + struct.pack('<BBHQ6HIQIIQI', 1, kind, 0, kind - 1, service, method, kind - 1, 0, len(table) // 16, 0, len(body), 0, 9000 * (kind - 1), 0, 0, crc(body + table))
    return head + struct.pack('<I', crc(head)) + body + table
def ask(kind, service, method, extensions, request, table=b''):
    host, port = next(it for it in listed('node') if it['kind'] == kind)['addresses'][0].split('#')[0].split(':')
    s, tls, keys, hello = socket.create_connection((host, port)), C.c_void_p(), C.c_void_p(), frame(1, struct.pack('<HH12x', 7, 999))
    G.gnutls_init(C.byref(tls), 2 | 1 << 18), G.gnutls_certificate_allocate_credentials(C.byref(keys))
    G.gnutls_certificate_set_rawpk_key_mem(keys, C.byref(Datum(public, len(public))), C.byref(Datum(secret, len(secret))), 0, None, 0, None, 0, 0)
    G.gnutls_priority_set_direct(tls, b'NORMAL:-VERS-ALL:+VERS-TLS1.3:-CTYPE-ALL:+CTYPE-CLI-RAWPK:+CTYPE-SRV-RAWPK', None)
    G.gnutls_credentials_set(tls, 1, keys), G.gnutls_transport_set_int2(tls, s.fileno(), s.fileno())
    assert G.gnutls_handshake(tls) == 0
    def receive(count, data=b''):
        while len(data) < count:
            buffer = C.create_string_buffer(count - len(data))
            got = s.recv_into(buffer) if is_plain else G.gnutls_record_recv(tls, buffer, len(buffer))
            assert got > 0
            data += buffer.raw[:got]
        return data
    is_plain, payload = False, b''
    G.gnutls_record_send(tls, hello, len(hello))
    is_plain = receive(80)[70] == 1
    sent = frame(2, varints(int.from_bytes(public[-32:-24], 'big') << 64 | 1, 1 << 16, 1000, 1000, 0, 0) + extensions + request, service, method, table)
    s.sendall(sent) if is_plain else G.gnutls_record_send(tls, sent, len(sent))
    while True:
        kind, flags, buffers, body, more = struct.unpack('<5xBH16xH2xIQ24x', receive(64))
        body, payload = receive(body + 16 * buffers), payload + receive(more)
        if kind == 3:
            assert not flags & 1 or body[0] != 3, body   # the request was not understood
            return (None if flags & 1 else body), payload
capability, _ = ask('meta', 2, 104, bytes(8), varints(file, 0, layer))
for chain in listed('chain') if capability else []:
    item = varints(1, chain['id'], chain['version'], chain['targets'][0]['id'], layer, 1, 1100000 - (1 << 20), 6, 0, 0) + capability[:23] + b'\0'
    print(ask('storage', 3, 3, varints(0, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0), item, struct.pack('<QII', 0, 6, 0))[1])
END
ask() { python3 "$T/client.py" "$T/tenant.toml" $(stat -c %i "$1" report) > "$T/read"; }
ask tenant/report
! grep SECRET "$T/read" || wrong "the key of the tree has read bytes that no file of its tree ever had"
# The client does work: it reads these bytes through a file that shows them.
cp report.orig tenant/whole; ask tenant/whole; grep SECRET "$T/read"
