#!/usr/bin/env python3
"""Serves a bucket with moto, a substitute for Amazon S3, and fills it. Writes its URL to the file that is named.

usage: foreign_bucket.py FILE [URL]    (needs the packages moto[server] and boto3)

Afterwards it runs each line of its input as Python, with the client `s3`, and prints an empty line.

With URL, it fills an empty bucket of the server there instead, which accepts the keys `penstock` and `penstock`.
"""

import sys

import boto3
from botocore.config import Config
from moto.server import ThreadedMotoServer

if len(sys.argv) > 2:
    url = sys.argv[2]
else:
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    url = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
s3 = boto3.client(
    "s3",
    endpoint_url=url,
    region_name="us-east-1",
    aws_access_key_id="penstock",
    aws_secret_access_key="penstock",
    config=Config(s3={"addressing_style": "path"}),
)
s3.create_bucket(Bucket="lake")
upload = s3.create_multipart_upload(Bucket="lake", Key="multipart")["UploadId"]
parts = []
for number, data in enumerate([b"x" * (5 << 20), b"y" * ((1 << 20) - 3) + b"end"], 1):
    part = s3.upload_part(Bucket="lake", Key="multipart", UploadId=upload, PartNumber=number, Body=data)
    parts.append({"ETag": part["ETag"], "PartNumber": number})
s3.complete_multipart_upload(Bucket="lake", Key="multipart", UploadId=upload, MultipartUpload={"Parts": parts})
s3.put_object(Bucket="lake", Key="a b+c%/\u00fc&<.txt", Body=b"odd")
# Other substitutes refuse a key with an empty part.
odd = ["a//b"] if len(sys.argv) == 2 else []
for key in ["empty", "many.csv"] + odd + [f"many/{number:04}" for number in range(1100)]:
    s3.put_object(Bucket="lake", Key=key, Body=b"")
with open(sys.argv[1], "w", encoding="ascii") as file:
    file.write(f"{url}\n")
for line in sys.stdin:
    exec(line)
    print(flush=True)
