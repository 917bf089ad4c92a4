# The commands of the pages about filesets and about copies at other sites work.
up --storage 1
mkdir lab; echo data >lab/file
printf '#!/bin/sh\nshift; exec sh -c "$*"\n' >"$T/ssh"; chmod +x "$T/ssh"
export RSYNC_RSH=$T/ssh RESTIC_REPOSITORY=$T/restic RESTIC_PASSWORD=x HOME=$T
sed -n '/^```sh/,/^```/{/^```/d; s|/srv|$T|; p}' "$TOP"/docs/{use/filesets,operate/other-site}.md | bash -ex
cmp lab/file "$T/lab/file"; cmp lab/file restored/file
