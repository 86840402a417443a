"""The Debian package in a virtual machine."""
