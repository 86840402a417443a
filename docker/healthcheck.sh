#!/bin/bash
# Succeeds if the controller's /readyz returns 200. Uses only bash, because the image has no HTTP client.
set -euo pipefail
exec 3<>/dev/tcp/127.0.0.1/2381
printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
response=$(cat <&3)
[[ $response == "HTTP/1."?" 200 "* ]] || { echo "${response##*$'\r\n\r\n'}"; exit 1; }
