"""Protection of the user's files from a script that runs with ``--shapes-only``, and so writes placeholders.

With overlays, these limits apply:

- New files wait in a temporary folder, and are lost if simdist is killed.
- The script shares no file locks with other programs, and may not see what they write during the launch.
- Native code cannot rename an existing directory, or a file into another overlay.
- For an ordinary user, overlays cover the home, the temporary folders, the working directory and the paths in the
  script and its arguments. Other users appear as ``nobody``, and ``sudo`` does not work.

Without overlays, a deleted or renamed file stays visible to the script, and changes by native code are only reported.
"""
