"""Print the test files that took longest, from the reports that ``make test`` and ``make test-slow`` write.

python -m tests.slowest_files build/durations/*.xml
"""

import sys
from collections import Counter
from xml.etree import ElementTree


def sum_by_file(reports):
    """Return the wall seconds of each test file in JUnit reports of the ``xunit1`` family, including its fixtures."""
    seconds = Counter()
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):
            seconds[case.get("file")] += float(case.get("time"))
    return seconds


if __name__ == "__main__":
    by_file = sum_by_file(sys.argv[1:])
    print(f"The ten slowest of {len(by_file)} test files, which took {by_file.total():.0f} s over all processes:")
    for file, total in by_file.most_common(10):
        print(f"{total:6.0f} s  {file}")
