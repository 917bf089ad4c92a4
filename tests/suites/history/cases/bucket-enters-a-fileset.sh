# A refresh of a data set changes no snapshot, because none can be made there (protocol HI1).
up --storage 1 --bucket
B=$T/data/bucket/run; mkdir "$B"; echo x > "$B/x"; penstock admin dataset add s3://local/run /run --upload
mkdir -p run/out/sub; echo one > run/out/sub/a
fails_with "at /run/out cannot be inside of a data set at /run" penstock snapshot create run/out s
mkdir lab; penstock snapshot create lab s
fails_with "cross-device" python3 -c 'import os; os.rename("lab", "run/lab")'
