"""The mathematics of ``glm``, and the parts of it that ``cox`` shares."""
