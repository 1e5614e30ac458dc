"""Write patients.csv: synthetic patients with several visits each, in the format of a German spreadsheet.

Sepsis is more likely with high CRP, with fever, and on the surgical ward.
"""

import datetime
from pathlib import Path

import numpy as np

PATIENTS = 120
WARDS = ("surgery", "medicine", "eyes")
FIRST_DAY = datetime.date(2024, 1, 1)


def main(directory: Path) -> None:
    random = np.random.default_rng(1)
    lines = ["Visits 2024;;;;;;", "patient_id;age;crp;ward;admitted;fever;sepsis"]
    for patient in range(PATIENTS):
        age, ward = random.integers(20, 90), random.choice(WARDS)
        for _ in range(random.integers(1, 6)):
            day = FIRST_DAY + datetime.timedelta(int(random.integers(366)))
            crp, has_fever = random.gamma(2, 40), random.random() < 0.4
            has_sepsis = crp / 40 + 2 * has_fever + (ward == "surgery") + random.normal(0, 0.5) > 3.5
            fields = [f"P{patient:03}", age, f"{crp:.1f}".replace(".", ","), ward, f"{day:%d.%m.%Y}"]
            lines.append(";".join(map(str, [*fields, *("ja" if it else "nein" for it in (has_fever, has_sepsis))])))
    (directory / "patients.csv").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main(Path(__file__).parent)
