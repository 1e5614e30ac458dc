"""``fl init fleet --host …``: examines hosts over SSH, and writes the files from which they can be rolled out."""
